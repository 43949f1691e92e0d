# Runs both stages of the gate, and builds the files of a release at its tag.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    name: ${{ matrix.groups }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # A test in xtask/src/gate/scripts.rs compares these lines with the groups of the two stages.
        include:
          - groups: fmt tidy deny advisories ruff scripts clients
          - groups: clippy unit smoke
          - groups: clippy-all doc integration
          - groups: bpf api
          - groups: alone e2e
          - groups: slow
          - groups: machines docker
    steps:
      - uses: actions/checkout@v6
        with:
          # Checks read earlier commits.
          fetch-depth: 0
          persist-credentials: false
      # Only the libraries: with the tools and rustc's intermediate results, the jobs would exceed GitHub's 10 GB.
      - uses: actions/cache@v5
        with:
          path: ~/skep-cache/libraries-*
          key: ${{ matrix.groups }} ${{ hashFiles('**/Cargo.lock', 'Cargo.toml', '.github/Dockerfile') }}
      - run: .github/start-debian.sh
      # The cache must belong to the user who runs the gate, and `docker cp` changes the owner in both directions.
      - run: mkdir -p ~/skep-cache && docker cp ~/skep-cache debian:/var/cache/skep
      - run: docker exec --env SKEP_CACHE=/var/cache/skep --env CARGO_INCREMENTAL=0 debian cargo xtask test ${{ matrix.groups }}
      - run: |
          docker exec debian sh -c 'rm -rf /var/cache/skep/tools-*'
          rm -rf ~/skep-cache && docker cp debian:/var/cache/skep ~/skep-cache

  files:
    name: files of the release
    if: github.ref_type == 'tag'
    needs: gate
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          if ! grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml; then
            echo "::error::Cargo.toml has another version than $GITHUB_REF_NAME: correct the version or the tag."
            exit 1
          fi
      - run: .github/start-debian.sh
      - name: Build the files
        env:
          # The output of `gpg --armor --export-secret-keys KEY`, for a key without a passphrase.
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
        run: |
          sign=()
          if [ -n "$SIGNING_KEY" ]; then
            docker exec --interactive debian gpg --batch --import <<<"$SIGNING_KEY"
            keys=$(docker exec debian gpg --list-secret-keys --with-colons)
            sign=(--sign "$(awk -F: '$1 == "fpr" { print $10; exit }' <<<"$keys")")
          else
            echo "::warning::The files are not signed: set the secret SIGNING_KEY."
          fi
          docker exec debian cargo xtask release --files-only "${sign[@]}"
          docker cp "debian:/skep/target/release-${GITHUB_REF_NAME#v}/files" "$RUNNER_TEMP/files"
      - uses: actions/upload-artifact@v6
        with:
          name: skep-${{ github.ref_name }}
          path: ${{ runner.temp }}/files
          if-no-files-found: error
