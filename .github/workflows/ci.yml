# Checks what a pull request can break. Each night, and when the release workflow calls it, it checks everything.
name: ci
on:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_call:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  test:
    runs-on: ubuntu-latest
    # The recorded instruction counts are of this image's compiler, and the tests make network namespaces.
    container: {image: "python:3.14-bookworm", options: --privileged --init --shm-size=2g}
    timeout-minutes: ${{ github.event_name == 'pull_request' && 90 || 300 }}
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0} # The history shows what has changed.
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
        if: github.event_name == 'pull_request'
        env: {BASE: "${{ github.event.pull_request.base.sha }}"}
      - run: tools/install_test_packages.sh && make release-checks PYTEST_ARGS=--strict-skips
        if: github.event_name != 'pull_request'
