# A tag such as v1.2.3 drafts a release with the packages and the manual. A maintainer publishes the draft.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: The tag must be the version in Cargo.toml, and a finished release in the changelog
        run: |
          grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep --fixed-strings --line-regexp "## ${GITHUB_REF_NAME#v}" CHANGELOG.md

  ci:
    needs: version
    uses: ./.github/workflows/run.yml
    with:
      command: .ci/run

  packages:
    needs: version
    uses: ./.github/workflows/run.yml
    with:
      command: cargo xtask dist && cargo xtask book && tar -czf target/dist/ferrite-manual.tar.gz -C target/book site
      artifact: packages
      files: target/dist

  draft:
    needs: [ci, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # Only this job can write, and it runs no code of the repository or its dependencies.
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: packages
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          mapfile -t files < <(find . -maxdepth 1 -type f -printf '%P\n' | sort)
          sha256sum -- "${files[@]}" >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Ferrite ${GITHUB_REF_NAME#v}" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)." \
            "${files[@]}" SHA256SUMS
