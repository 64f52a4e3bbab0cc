# Builds and tests the packages of a tag, and attaches them to a draft release. Nothing becomes
# public here: see publish.yaml. Neither uses a cache, because another workflow could poison it.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    env:
      X86_64: target/x86_64-unknown-linux-gnu/dist/tenure
      ARM64: target/aarch64-unknown-linux-gnu/dist/tenure
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version: "26"
      - run: cargo xtask stamp --check "$GITHUB_REF_NAME"
      - run: 'cargo test --locked frozen::'
      # As root, xtask installs the system packages that it needs.
      - run: sudo --preserve-env env "PATH=$PATH" cargo xtask dist
      - run: sudo --preserve-env env "PATH=$PATH" cargo xtask packages "$X86_64" "$ARM64"
      - run: sudo --preserve-env env "PATH=$PATH" cargo xtask proof crates "$X86_64"
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: dist
          path: target/packages
          if-no-files-found: error

  arm64:
    needs: build
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: target/packages
      - run: rustup toolchain install
      - run: sudo dpkg --install target/packages/tenure_*_arm64.deb
      - run: cargo xtask smoke /usr/bin/tenure

  draft:
    needs: arm64
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: target/packages
      - name: Create the draft, with this version's part of the changelog
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          awk -v heading="$version," '/^## / { wanted = $2 == heading; next } wanted' CHANGELOG.md |
            sed -E "s|\]\(([^):]+)\)|]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/\1)|g" |
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Tenure $version" \
              --notes-file - target/packages/*
