# Runs one command as root on Debian 12. The other workflows call this one, so that the machine is described once.
name: Run a command

on:
  workflow_call:
    inputs:
      command:
        description: The command, which runs in the checkout.
        type: string
        required: true
      artifact:
        description: The name under which to keep `files`, also after a failure.
        type: string
        default: ""
      files:
        description: Paths in the checkout, one per line.
        type: string
        default: ""

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      # The version is `rust-version` of Cargo.toml.
      image: rust:1.100-bookworm
      # The fault tests create namespaces, firewalls and loop devices, and need a process 1 that reaps orphans.
      options: --privileged --init --volume /dev:/dev
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build earlier releases from their commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install the toolchains that are newer than Debian's
        run: |
          .ci/toolchains /
          micromamba clean --quiet --yes --all
          echo /usr/local/toolchains/bin >>"$GITHUB_PATH"
      - name: Prepare Rust and git
        run: |
          rustup component add clippy rustfmt
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          echo "CARGO_TARGET_DIR=$GITHUB_WORKSPACE/target" >>"$GITHUB_ENV"
      - name: ${{ inputs.command }}
        # This leaves time to keep the logs of a command that does not end.
        timeout-minutes: 345
        env:
          COMMAND: ${{ inputs.command }}
          # This machine reaches the advisory database, so nothing may be skipped.
          FERRITE_EXPECTED_SKIPS: ""
          PIP_NO_CACHE_DIR: "1"
        run: .ci/disk-budget bash -c "$COMMAND"
      - if: ${{ !cancelled() && inputs.artifact != '' }}
        uses: actions/upload-artifact@v5
        with:
          name: ${{ inputs.artifact }}
          path: ${{ inputs.files }}
          overwrite: true
