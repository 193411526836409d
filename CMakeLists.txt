cmake_minimum_required(VERSION 3.22)
file(STRINGS pyproject.toml version_line REGEX "^version = ") # the one place that has it
string(REGEX MATCH "[0-9][^\"]*" PYCOLL_VERSION "${version_line}")
project(pycoll LANGUAGES C CXX)

option(PYCOLL_WERROR "Warnings are errors" OFF)
option(PYCOLL_TESTS "Build the C++ tests" OFF)
option(PYCOLL_BENCH "Build what bench/run.py peers measures" OFF)
option(PYCOLL_PYTHON "Build the Python modules" ON)
option(PYCOLL_MPI "Build the MPI transport if an MPI is found" ON)
if("$ENV{PYCOLL_CUDA}" STREQUAL "")
  set(ENV{PYCOLL_CUDA} AUTO)
endif()
set(PYCOLL_CUDA "$ENV{PYCOLL_CUDA}" CACHE STRING "Build the CUDA kernels: ON, OFF, PYPI for the nvcc from there, or AUTO for wherever a working nvcc is found")
option(PYCOLL_UNITY "Compile several files at once: less than half of the time for all, but more for a change to one" ON)
set(PYCOLL_CORE "" CACHE FILEPATH "A libpycoll.so made of these sources; it is used in place of building one")
set(PYCOLL_CUDA_KERNELS "" CACHE FILEPATH "Likewise a libpycoll_cuda_kernels.a, made by the same nvcc")
set(PYCOLL_SANITIZE "" CACHE STRING "Sanitizers, for example address,undefined or thread")

set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_VISIBILITY_PRESET hidden)
set(CMAKE_VISIBILITY_INLINES_HIDDEN ON)
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
if(NOT DEFINED CMAKE_INTERPROCEDURAL_OPTIMIZATION)
  # pybind11 would have it for modules: a third of the time they take, and not an instruction less in a call.
  set(CMAKE_INTERPROCEDURAL_OPTIMIZATION OFF)
endif()
list(APPEND CMAKE_MODULE_PATH "${CMAKE_CURRENT_SOURCE_DIR}/cmake")
find_package(Threads REQUIRED)

add_library(pycoll_flags INTERFACE)
target_compile_options(pycoll_flags INTERFACE -ffp-contract=off)
# Looking for warnings takes time. pip shows none, and the plain build finds those of a sanitized one.
if(NOT PYCOLL_SANITIZE AND (PYCOLL_WERROR OR NOT SKBUILD_STATE STREQUAL "wheel"))
  target_compile_options(pycoll_flags INTERFACE -Wall -Wextra)
endif()
# GCC collects its garbage from 1 GB on, and not from 128 MB.
target_compile_options(pycoll_flags INTERFACE $<$<COMPILE_LANG_AND_ID:CXX,GNU>:--param=ggc-min-heapsize=1000000>)
if(PYCOLL_WERROR)
  target_compile_options(pycoll_flags INTERFACE -Werror)
endif()
if(PYCOLL_SANITIZE)
  # -O1, or all of -g, takes twice as long to compile.
  target_compile_options(pycoll_flags INTERFACE -fsanitize=${PYCOLL_SANITIZE} -fno-omit-frame-pointer -g1 -Og)
  target_link_options(pycoll_flags INTERFACE -fsanitize=${PYCOLL_SANITIZE})
  if(PYCOLL_SANITIZE MATCHES "undefined")
    # What the address sanitizer finds as well; a quarter of the time to compile.
    target_compile_options(pycoll_flags INTERFACE -fno-sanitize=null,vptr,object-size)
    # The tests stop at the first finding anyway, and code that need not continue compiles faster.
    target_compile_options(pycoll_flags INTERFACE -fno-sanitize-recover=all)
  endif()
endif()

# A target's files are compiled `files` at a time, or all at once if that is 0:
# names that one of them keeps to itself must differ from the others'.
function(pycoll_compile_together target files)
  set_target_properties(${target} PROPERTIES UNITY_BUILD ${PYCOLL_UNITY} UNITY_BUILD_BATCH_SIZE ${files})
  if(PYCOLL_UNITY AND CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
    # Types that no other file sees may be of such types. And what is inlined is decided as for files by themselves.
    target_compile_options(${target} PRIVATE $<$<COMPILE_LANGUAGE:CXX>:-Wno-subobject-linkage;--param=large-unit-insns=1000000>)
  endif()
endfunction()

# What a release by GCC takes in place of -O3 outside the loops over elements: `often` for what runs in every operation,
# `seldom` for the rest. Of an inline function the linker keeps the first copy, so what runs seldom is linked last.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_BUILD_TYPE STREQUAL "Release" AND CMAKE_CXX_FLAGS_RELEASE MATCHES "-O3"
   AND NOT PYCOLL_SANITIZE)
  # These passes take time, and save a call hardly an instruction.
  set(often -O2 -fno-schedule-insns2 -fno-gcse -fno-ipa-icf -fno-expensive-optimizations -fno-rerun-cse-after-loop
            -fno-devirtualize-speculatively -fno-inline-functions)
  set(seldom -Og -Wno-maybe-uninitialized) # which warns wrongly at this level
endif()

include(PycollCore)
include(PycollRecords)
include(PycollCuda)
if(PYCOLL_PYTHON)
  include(PycollPython)
endif()
if(PYCOLL_TESTS)
  enable_testing()
  add_subdirectory(tests/cpp)
endif()
if(PYCOLL_BENCH)
  add_subdirectory(bench/native)
endif()
