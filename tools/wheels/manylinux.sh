#!/bin/sh
# Prepares cibuildwheel's container: the CUDA of toolchain.py, and the headers of both MPIs.
set -eu
machine=$(uname -m | sed s/aarch64/sbsa/)
dnf config-manager --add-repo "https://developer.download.nvidia.com/compute/cuda/repos/rhel8/$machine/cuda-rhel8.repo"
dnf install -y cuda-minimal-build-12-9 cuda-cuobjdump-12-9
/opt/python/cp312-cp312/bin/python "$(dirname "$0")/mpi_headers.py" /tmp/mpi
