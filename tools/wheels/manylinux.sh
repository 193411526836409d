#!/bin/sh
# Prepares cibuildwheel's container: the CUDA of toolchain.py.
set -eu
machine=$(uname -m | sed s/aarch64/sbsa/)
dnf config-manager --add-repo "https://developer.download.nvidia.com/compute/cuda/repos/rhel8/$machine/cuda-rhel8.repo"
dnf install -y cuda-minimal-build-12-9 cuda-cuobjdump-12-9
