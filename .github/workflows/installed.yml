# Installs the wheel without constraints.txt, as users do. It also runs weekly, because a new release can break it.
name: installed

on:
  schedule:
    - cron: "43 4 * * 1"
  pull_request:
    paths: [pyproject.toml, scripts/colab.txt, scripts/test-installed]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  installed:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { releases: newest, python: "3.14" }
          - { releases: colab, python: "3.13" }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: make test-installed ARGS=${{ matrix.releases }}
