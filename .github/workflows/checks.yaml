# The landing check for every change, and the release check when it is started by hand.
# docs/design/testing.md describes both.
name: checks

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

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
      - name: Let other users reach the checkout, since some tests run nefia as nobody
        run: chmod o+x "$HOME"
      - name: Run the landing check as root, which its network namespaces need
        run: sudo .ci/run

  stages:
    if: github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: List the stages of the release check
        id: list
        run: |
          scripts/setup
          names=$(.venv/bin/python -m tests.release_check.stages)
          echo "names=$names" >>"$GITHUB_OUTPUT"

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
          python-version: |
            3.14
            3.13
            3.12
            3.11
      - name: Let other users reach the checkout, since some tests run nefia as nobody
        run: chmod o+x "$HOME"
      - name: Run the stage as root
        env:
          STAGE: ${{ matrix.stage }}
        run: |
          scripts/setup
          sudo apt-get update -qq
          sudo env "PATH=$PATH" .venv/bin/nox -s release -- --jobs 1 "$STAGE"
      - name: Keep the logs
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.stage }}
          path: .nox/release-check/
          include-hidden-files: true
