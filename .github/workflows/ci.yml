name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0   # Some tests run earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"   # the version that constraints.txt applies to
      - name: Let root clone the runner's checkout
        run: sudo git config --system --add safe.directory '*'
      # Only root can create the network namespaces in which devices find each other.
      - run: sudo --preserve-env --set-home env "PATH=$PATH" .ci/run
        env:
          TESTS_REQUIRE: browser,extensions,history,hub,namespaces
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: junit-${{ github.run_attempt }}
          path: .venv/junit
          include-hidden-files: true
