# _cuda: the kernels for CUDA devices, where an nvcc works. Needs no GPU to build, and no driver to import: the
# runtime is linked in, and finds the driver at the first call.
include(PycollNvcc)
if(PYCOLL_NO_CUDA)
  set(CMAKE_CUDA_COMPILER_VERSION "")
  file(REMOVE "${CMAKE_CURRENT_BINARY_DIR}/libpycoll_cuda_kernels.a")  # `make stand-in` looks for it.
  return()
endif()

# From Volta to both Blackwells, as far as this nvcc knows them, and PTX for what comes after. Machine code serves one major
# version, and any other GPU would compile all kernels in its first collective. Turing has its own, as Volta's spills registers.
if(PYCOLL_CUDA_WISH)
  list(TRANSFORM PYCOLL_CUDA_WISH REPLACE "^([0-9]+[af]?)(-real)?$" "sm_\\1" OUTPUT_VARIABLE PYCOLL_CUDA_CODES)
elseif(CMAKE_CUDA_COMPILER_VERSION VERSION_LESS 12.8)
  set(PYCOLL_CUDA_CODES sm_70 sm_75 sm_80 sm_90 compute_80)
elseif(CMAKE_CUDA_COMPILER_VERSION VERSION_LESS 13.0)
  set(PYCOLL_CUDA_CODES sm_70 sm_75 sm_80 sm_90 sm_100 sm_120 compute_80)
else()
  set(PYCOLL_CUDA_CODES sm_75 sm_80 sm_90 sm_100 sm_120 compute_80)
endif()

if(PYCOLL_PYTHON)
  find_package(pybind11 CONFIG REQUIRED)
  file(GLOB cuda_codec_sources CONFIGURE_DEPENDS csrc/codec/*_cuda.cc)
  pybind11_add_module(_cuda csrc/bind/cuda_module.cc csrc/bind/cuda_codec.cc ${cuda_codec_sources})
  target_link_libraries(_cuda PRIVATE pycoll_cuda_kernels pycoll_bindings pycoll_flags)
  target_compile_options(_cuda PRIVATE ${often})
  target_link_options(_cuda PRIVATE -Wl,--exclude-libs,ALL)
  set_target_properties(_cuda PROPERTIES CUDA_RUNTIME_LIBRARY Static INSTALL_RPATH "$ORIGIN")
  install(TARGETS _cuda DESTINATION pycoll)
  if(EXISTS "${PROJECT_SOURCE_DIR}/tests/cuda_stand_in")
    add_subdirectory(tests/cuda_stand_in EXCLUDE_FROM_ALL)
  endif()
endif()

if(PYCOLL_CUDA_KERNELS)
  add_library(pycoll_cuda_kernels STATIC IMPORTED GLOBAL)
  set_target_properties(pycoll_cuda_kernels PROPERTIES IMPORTED_LOCATION "${PYCOLL_CUDA_KERNELS}" IMPORTED_LINK_INTERFACE_LANGUAGES CUDA)
  return()
endif()
file(GLOB cuda_sources CONFIGURE_DEPENDS csrc/kernels/device/*_cuda.cu csrc/device/*_cuda.cu)
# nvcc takes seconds for each file's headers, which counts with few processors and a single architecture. CMake has
# unity builds of CUDA only from 3.31 on.
cmake_host_system_information(RESULT processors QUERY NUMBER_OF_LOGICAL_CORES)
if(PYCOLL_UNITY AND PYCOLL_CUDA_WISH AND processors LESS_EQUAL 4)
  set(light_sources ${cuda_sources})
  list(FILTER cuda_sources INCLUDE REGEX "/(pipeline|reduce)_cuda")
  list(REMOVE_ITEM light_sources ${cuda_sources})
  list(TRANSFORM light_sources REPLACE ".+" "#include \"\\0\"\n")
  string(JOIN "" includes ${light_sources})
  file(CONFIGURE OUTPUT kernels_unity.cu CONTENT "${includes}")
  list(PREPEND cuda_sources "${CMAKE_CURRENT_BINARY_DIR}/kernels_unity.cu")
endif()
add_library(pycoll_cuda_kernels STATIC ${cuda_sources})
target_include_directories(pycoll_cuda_kernels PUBLIC csrc)
set_target_properties(
  pycoll_cuda_kernels PROPERTIES CUDA_STANDARD 20 CUDA_STANDARD_REQUIRED ON CUDA_EXTENSIONS OFF
                                 CUDA_VISIBILITY_PRESET hidden CUDA_RUNTIME_LIBRARY Static)
# nvcc's first half takes the longest, so all come from two PTX: one for each side of the kernels' branch at Ampere.
if(NOT PYCOLL_CUDA_WISH)
  list(TRANSFORM PYCOLL_CUDA_CODES PREPEND -gencode=arch=compute_80,code= OUTPUT_VARIABLE codes)
  list(GET PYCOLL_CUDA_CODES 0 oldest)
  string(REPLACE sm_ compute_ oldest_ptx ${oldest})
  list(TRANSFORM codes REPLACE "compute_80,code=sm_7" "${oldest_ptx},code=sm_7")
  target_compile_options(pycoll_cuda_kernels PRIVATE ${codes})
  set_target_properties(pycoll_cuda_kernels PROPERTIES CUDA_ARCHITECTURES OFF)
endif()
# The bits of the CPU, whatever CUDAFLAGS say: --use_fast_math would change them.
target_compile_options(pycoll_cuda_kernels PRIVATE -fmad=false -ftz=false -prec-div=true -prec-sqrt=true -Xcompiler=-ffp-contract=off)
# 554: a conversion that a constraint rules out, which nvcc does not see.
target_compile_options(pycoll_cuda_kernels PRIVATE -diag-suppress=554 -Wno-deprecated-gpu-targets -Xcompiler=-Wall,-Wextra)
if(PYCOLL_WERROR)
  target_compile_options(pycoll_cuda_kernels PRIVATE -Werror=all-warnings -Xcompiler=-Werror)
  # A kernel that spills registers fails to compile, from sm_75 on.
  find_program(PYCOLL_ANY_PYTHON NAMES python3 python REQUIRED)  # find_package would choose for pybind11, too
  target_compile_options(pycoll_cuda_kernels PRIVATE -Xptxas=-v)
  set_property(TARGET pycoll_cuda_kernels PROPERTY CUDA_COMPILER_LAUNCHER "${PYCOLL_ANY_PYTHON}"
               "${CMAKE_CURRENT_SOURCE_DIR}/tools/check_spills.py" --launcher ${CMAKE_CUDA_COMPILER_LAUNCHER})
endif()
