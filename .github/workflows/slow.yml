# Runs the slow tests once a week, in parts that each stay within the time limit of a job.
name: slow tests

on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  slow:
    runs-on: ubuntu-latest
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        tests:
          - tests/real_model
          - tests/end_to_end tests/demo
          - tests --ignore=tests/real_model --ignore=tests/end_to_end --ignore=tests/demo
    env:
      PYTHON: python
      TESTS: ${{ matrix.tests }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make slow ARGS="$TESTS"
