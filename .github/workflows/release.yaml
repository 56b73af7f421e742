# For a tag such as v0.6.0, builds the image, the wheel and the Debian package. It publishes them
# with the repository that runs it: the image in its container registry, and the files in a release,
# with each package's SBOM and the checksums of all files.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  names:
    runs-on: ubuntu-24.04
    outputs:
      image: ${{ steps.names.outputs.image }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag is the version, and name the image
        id: names
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -Fx "__version__ = \"$version\"" nefia/__init__.py
          # A registry takes no capital letters.
          echo "image=ghcr.io/${GITHUB_REPOSITORY,,}:$version" >>"$GITHUB_OUTPUT"

  build:
    needs: names
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    env:
      IMAGE: ${{ needs.names.outputs.image }}-${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # A package's version counts the commits.
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Check that each carried library still gets security fixes
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install --constraint packaging/development.txt \
              cryptography hatchling py-rattler
          "$RUNNER_TEMP/venv/bin/python" -m tools.end_of_life
      - name: Build the image, and check that it runs
        run: |
          docker build --file Containerfile --tag "$IMAGE" \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --rm "$IMAGE" nefia --version
          docker save --output "$RUNNER_TEMP/image.tar" "$IMAGE"
      - name: Build the wheel, which fits each architecture
        if: matrix.architecture == 'amd64'
        run: pipx run build
      - name: Build the Debian package and its SBOM
        run: |
          sudo apt-get update -qq
          sudo apt-get install --yes debian-archive-keyring mmdebstrap
          sudo "$RUNNER_TEMP/venv/bin/python" -m tools.debian_package
          sudo "$RUNNER_TEMP/venv/bin/python" -m tools.sbom dist/nefia_*.deb
      - uses: actions/upload-artifact@v4
        with:
          name: files-${{ matrix.architecture }}
          path: dist/
          if-no-files-found: error
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.architecture }}
          path: ${{ runner.temp }}/image.tar
          retention-days: 1

  # Nothing is published unless all was built, and no job that builds may write.
  publish:
    needs: [names, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    env:
      IMAGE: ${{ needs.names.outputs.image }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: built
      - name: Publish one image for both architectures
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for architecture in amd64 arm64; do
              docker load --input "built/image-$architecture/image.tar"
              docker push "$IMAGE-$architecture"
          done
          docker buildx imagetools create --tag "$IMAGE" "$IMAGE-amd64" "$IMAGE-arm64"
      - name: Collect the files, and write their checksums
        run: |
          mkdir release
          cp built/files-*/* compose.yaml scripts/prepare-host release/
          cd release
          sha256sum -- * >../SHA256SUMS
          mv ../SHA256SUMS .
      - name: Publish the files
        run: |
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "nefia ${GITHUB_REF_NAME#v}" \
              --notes "CHANGELOG.md lists the changes. The image is $IMAGE." \
              release/*
