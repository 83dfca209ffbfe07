# The whole run exceeds the six hours and the disk of a hosted job, so each group of its steps gets a job. xtask lists the groups.
name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency: nightly

jobs:
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    outputs:
      groups: ${{ steps.list.outputs.groups }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: |
          groups=$(cargo xtask nightly --groups)
          echo "groups=$groups" >>"$GITHUB_OUTPUT"

  group:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        group: ${{ fromJSON(needs.plan.outputs.groups) }}
    uses: ./.github/workflows/run.yml
    with:
      # The data of `scale/large` alone needs 20 GiB.
      command: cargo xtask nightly ${{ matrix.group }} --skip scale/large
      artifact: logs-${{ matrix.group }}
      files: |
        target/nightly
        fuzz/artifacts
