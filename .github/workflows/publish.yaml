# Uploads a release to the registries, after a maintainer has published its draft and approved the
# environments. Each registry has its own job, so that a failed upload can be repeated.
name: Publish

on:
  release:
    types: [published]

permissions: {}

jobs:
  publish:
    strategy:
      fail-fast: false
      matrix:
        registry: [pypi-client, pypi-server, npm, crates, go, image, chart]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # On PyPI, two new projects cannot name the same workflow and environment as their publisher.
    environment: ${{ matrix.registry == 'pypi-server' && 'publish-server' || 'publish' }}
    permissions:
      contents: write # Creates the tags of the Go modules.
      id-token: write # Logs in to PyPI and npm.
      packages: write
    env:
      TAG: ${{ github.event.release.tag_name }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Download the files of the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release download "$TAG" --dir target/packages
          cd target/packages
          sha256sum --check --strict SHA256SUMS
          mkdir pypi-server && mv tenure_server-*.whl pypi-server
          mkdir pypi-client && mv tenure-*.whl "tenure-${TAG#v}.tar.gz" pypi-client

      - if: startsWith(matrix.registry, 'pypi')
        uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2
        with:
          packages-dir: target/packages/${{ matrix.registry }}
          skip-existing: true

      # The runner's own npm is too old for trusted publishing.
      - if: matrix.registry == 'npm'
        uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version: "26"
      # Only an existing package can have a trusted publisher, so the first release needs a token.
      - if: matrix.registry == 'npm'
        env:
          TOKEN: ${{ secrets.NPM_TOKEN }}
        run: |
          if [ -n "$TOKEN" ]; then
            registry=$(npm config get registry)
            npm config set "${registry#https:}:_authToken" "$TOKEN"
          fi
          for name in tenure-client tenure-server; do
            npm view "$name@${TAG#v}" version 2> /dev/null | grep . ||
              npm publish "./target/packages/$name-${TAG#v}.tgz"
          done

      # Cargo cannot upload an existing archive, so it packs the same commit again.
      - if: matrix.registry == 'crates'
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
        run: |
          rustup toolchain install
          for name in tenure-wire tenure-poll-loop tenure-text tenure-client tenure-guard; do
            cargo info --registry crates-io "$name@${TAG#v}" > /dev/null 2>&1 ||
              cargo publish --locked --no-verify --package "$name"
          done

      - if: matrix.registry == 'go'
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          for module in clients/go clients/go/oteltenure; do
            gh api --silent "repos/$GITHUB_REPOSITORY/git/ref/tags/$module/$TAG" 2> /dev/null ||
              gh api "repos/$GITHUB_REPOSITORY/git/refs" -f "ref=refs/tags/$module/$TAG" -f "sha=$(git rev-parse HEAD)"
          done

      - if: matrix.registry == 'image'
        env:
          TOKEN: ${{ github.token }}
        run: |
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          skopeo copy --all "oci-archive:target/packages/tenure-${TAG#v}-image.tar" \
            "docker://ghcr.io/${GITHUB_REPOSITORY,,}:${TAG#v}"

      - if: matrix.registry == 'chart'
        env:
          TOKEN: ${{ github.token }}
        run: |
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm push "target/packages/tenure-chart-${TAG#v}.tgz" "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"
