# The landing check for every change, and each week the gates with more rounds and that day's
# seeds, and the tools. contributing/testing.md describes them.
name: checks

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * 6"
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
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Let other users reach the checkout, since some tests run nefia as nobody
        run: chmod o+x "$HOME"
      - name: Run the landing check as root, which its network namespaces need
        run: sudo env "PATH=$PATH" .ci/run

  weekly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        command:
          - .venv/bin/nox -s release -- nodes --form normal --seeds "$(date -I)"
          - .venv/bin/nox -s release -- machines --form normal --seeds "$(date -I)"
          - .venv/bin/python -m tests.kernel --limit 20000
          - .venv/bin/python -m tests.mutants.run
          - .venv/bin/python -m tests.model.run
          - .venv/bin/python -m benchmarks.regression --rounds 9
          - .venv/bin/python -m tools.end_of_life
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
      - name: Install the tools
        run: |
          scripts/setup
          sudo scripts/setup-system
          sudo apt-get install -y --no-install-recommends spin qemu-system-x86
      - name: Run it as root
        run: sudo env "PATH=$PATH" ${{ matrix.command }}
      - name: Keep the logs
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ strategy.job-index }}
          path: .nox/release-check/
          include-hidden-files: true
          if-no-files-found: ignore
