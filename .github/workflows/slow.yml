name: Slow tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:   # Run it before each release.

permissions:
  contents: read

jobs:
  test:
    name: make ${{ matrix.target }} as ${{ matrix.user }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        include:
          - target: soak
            user: root
            require: browser,extensions,history,hub,namespaces,nginx
          - target: test-pythons
            user: root
            require: browser,extensions,history,hub,namespaces
          - target: test-all
            user: runner
            require: browser,extensions,history,hub
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0   # Some tests run earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"   # the version that constraints.txt applies to
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Let root clone the runner's checkout
        run: sudo git config --system --add safe.directory '*'
      # The runner sets CONDA to a directory, whereas the Makefile expects a command.
      - run: sudo --user "$TEST_USER" --preserve-env --set-home env "PATH=$PATH" CONDA=micromamba .ci/run "$TARGET"
        env:
          TARGET: ${{ matrix.target }}
          TEST_USER: ${{ matrix.user }}
          TESTS_REQUIRE: ${{ matrix.require }}
