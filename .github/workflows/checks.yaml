# The landing check for every change, and the long checks each week, with that day's seeds.
# contributing/testing.md describes both.
name: checks

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * 6"
  workflow_dispatch:
    inputs:
      stages:
        description: A stage, a group, gate or long
        default: long

permissions:
  contents: read

jobs:
  landing:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Let other users reach the checkout, since some tests run nefia as nobody
        run: chmod o+x "$HOME"
      - name: Run the landing check as root, which its network namespaces need
        run: sudo env "PATH=$PATH" .ci/run

  stages:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
      seeds: ${{ steps.list.outputs.seeds }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: List the stages, and choose their seeds
        id: list
        env:
          STAGES: ${{ inputs.stages || 'long' }}
        run: |
          scripts/setup
          names=$(.venv/bin/python -m tests.release_check.run --json "$STAGES")
          echo "names=$names" >>"$GITHUB_OUTPUT"
          if [ "$STAGES" != gate ]; then echo "seeds=--seeds=$(date -I)" >>"$GITHUB_OUTPUT"; fi

  stage:
    needs: stages
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.stages.outputs.names) }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # The earlier releases are installed from the history.
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - name: Let other users reach the checkout, since some tests run nefia as nobody
        run: chmod o+x "$HOME"
      - name: Run the stage as root
        env:
          STAGE: ${{ matrix.stage }}
          SEEDS: ${{ needs.stages.outputs.seeds }}
        run: |
          scripts/setup
          sudo apt-get update -qq
          sudo env "PATH=$PATH" .venv/bin/nox -s release -- --jobs 1 ${SEEDS:+"$SEEDS"} "$STAGE"
      - name: Keep the logs
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ strategy.job-index }}
          path: .nox/release-check/
          include-hidden-files: true
