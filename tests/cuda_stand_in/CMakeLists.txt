# A stand-in for the CUDA runtime, and _cuda linked to it: for tests on machines without a GPU, never installed.
set(folder ${PROJECT_SOURCE_DIR}/build/cuda_stand_in)
set(CMAKE_LIBRARY_OUTPUT_DIRECTORY ${folder})
set(CMAKE_BUILD_RPATH_USE_ORIGIN ON)
set(CMAKE_INTERPROCEDURAL_OPTIMIZATION OFF)  # which would leave out what watches accesses
add_compile_options(-O1)

file(GLOB runtime_sources CONFIGURE_DEPENDS cudart/*.cc)
add_library(cuda_stand_in SHARED ${runtime_sources})
pycoll_compile_together(cuda_stand_in 8)
target_include_directories(cuda_stand_in SYSTEM PUBLIC ${CMAKE_CUDA_TOOLKIT_INCLUDE_DIRECTORIES})
target_link_libraries(cuda_stand_in PRIVATE pycoll_flags Threads::Threads ${CMAKE_DL_LIBS})
# With a version of their own, its functions are never taken for those of a real runtime that torch has loaded, nor these for
# its own.
target_link_options(cuda_stand_in PRIVATE -Wl,--version-script=${CMAKE_CURRENT_SOURCE_DIR}/cudart/versions.map)

# The kernels once more, as bodies for the CPU. Their host code is not used, and hidden from that of _cuda.
file(GLOB kernel_sources CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/csrc/kernels/device/*_cuda.cu)
set(includes "")
foreach(source IN LISTS kernel_sources)
  file(STRINGS ${source} launches REGEX "<<<")
  if(NOT launches)
    string(APPEND includes "#include \"${source}\"\n")
  endif()
endforeach()
file(CONFIGURE OUTPUT bodies.cc CONTENT "${includes}")
# Twice: with -fsanitize=thread the compiler calls functions of the stand-in before every access. Each library keeps its
# functions for itself, or one would call the other's.
foreach(bodies cuda_bodies cuda_watched_bodies)
  add_library(${bodies} SHARED ${CMAKE_CURRENT_BINARY_DIR}/bodies.cc bodies/meeting.cc)
  target_include_directories(${bodies} BEFORE PRIVATE bodies ${CMAKE_CURRENT_SOURCE_DIR})
  target_link_libraries(${bodies} PRIVATE pycoll pycoll_flags cuda_stand_in)
  target_link_options(${bodies} PRIVATE -Wl,--no-undefined -Wl,--version-script=${CMAKE_CURRENT_SOURCE_DIR}/cudart/versions.map)
  target_compile_options(${bodies} PRIVATE $<$<CXX_COMPILER_ID:GNU>:-Wno-subobject-linkage>)
endforeach()
target_compile_options(cuda_watched_bodies PRIVATE -fsanitize=thread -Wno-tsan ${seldom})

# Those of the experiments in bench/gpu/beliefs, apart: each experiment's process loads them.
add_library(belief_bodies SHARED bodies/beliefs.cc)
target_include_directories(belief_bodies BEFORE PRIVATE bodies ${CMAKE_CURRENT_SOURCE_DIR})
target_link_libraries(belief_bodies PRIVATE pycoll pycoll_flags cuda_stand_in)
target_link_options(belief_bodies PRIVATE -Wl,--no-undefined -Wl,--version-script=${CMAKE_CURRENT_SOURCE_DIR}/cudart/versions.map)

# What nvcc and the bindings' compiler made for the real module, linked again.
add_library(cuda_module MODULE $<TARGET_OBJECTS:_cuda>)
target_link_libraries(cuda_module PRIVATE pycoll_cuda_kernels pycoll_bindings -Wl,--no-as-needed cuda_bodies cuda_watched_bodies cuda_stand_in)
target_link_options(cuda_module PRIVATE -Wl,--exclude-libs,ALL)
get_target_property(suffix _cuda SUFFIX)
set_target_properties(cuda_module PROPERTIES OUTPUT_NAME _cuda PREFIX "" SUFFIX "${suffix}" LINKER_LANGUAGE CXX
                                             CUDA_RUNTIME_LIBRARY None)

# An NCCL whose ranks meet in shared memory.
file(GLOB nccl_sources CONFIGURE_DEPENDS nccl/*.cc)
add_library(nccl_stand_in SHARED ${nccl_sources})
pycoll_compile_together(nccl_stand_in 0)
target_link_libraries(nccl_stand_in PRIVATE pycoll pycoll_flags cuda_stand_in)
add_dependencies(cuda_module nccl_stand_in belief_bodies)

# torch's CUDA tensors. libtorch brings torch's own, if it has any, and loads first so that these replace them.
execute_process(
  COMMAND "${Python_EXECUTABLE}" -c "import importlib.util as u; print(u.find_spec('torch').submodule_search_locations[0])"
  OUTPUT_VARIABLE torch OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET)
if(torch)
  file(GLOB tensor_sources CONFIGURE_DEPENDS tensors/*.cc)
  add_library(cuda_tensors SHARED ${tensor_sources})
  pycoll_compile_together(cuda_tensors 8)
  target_include_directories(cuda_tensors SYSTEM PRIVATE "${torch}/include" ${CMAKE_CUDA_TOOLKIT_INCLUDE_DIRECTORIES})
  target_compile_definitions(cuda_tensors PRIVATE AT_PER_OPERATOR_HEADERS)
  target_compile_options(cuda_tensors PRIVATE -fvisibility=default ${seldom})
  target_link_libraries(cuda_tensors PRIVATE pycoll_flags cuda_stand_in -Wl,--no-as-needed "${torch}/lib/libtorch.so" "${torch}/lib/libtorch_cpu.so" "${torch}/lib/libc10.so")
  add_dependencies(cuda_module cuda_tensors)
endif()
