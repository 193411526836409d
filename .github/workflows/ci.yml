# Checks every pull request. The release workflow calls this one too.
name: ci
on:
  pull_request:
  workflow_call:
    inputs:
      release: {type: boolean, default: false, description: Also run the checks that take too long for a pull request.}
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ !inputs.release }}
jobs:
  test:
    runs-on: ubuntu-latest
    # The recorded instruction counts are of this image's compiler, and the tests make network namespaces.
    container: {image: "python:3.14-bookworm", options: --privileged --init --shm-size=2g}
    timeout-minutes: ${{ inputs.release && 300 || 90 }}
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0} # The history shows which tests are new.
      - name: Install nvcc
        run: |
          curl -fsSLO --output-dir /tmp https://developer.download.nvidia.com/compute/cuda/repos/debian12/x86_64/cuda-keyring_1.1-1_all.deb
          dpkg -i /tmp/cuda-keyring_1.1-1_all.deb
          apt-get update
          apt-get install -y --no-install-recommends ccache cuda-minimal-build-13-0 cuda-cuobjdump-13-0
          echo /usr/local/cuda-13.0/bin >>"$GITHUB_PATH"
      - uses: actions/cache@v4
        with: {path: ~/.cache/ccache, key: "ccache-${{ github.sha }}", restore-keys: ccache-}
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: bash .ci/run
      - run: make release-checks PYTEST_ARGS=--strict-skips
        if: inputs.release
