# The core: no MPI, no CUDA, no Python.
if(PYCOLL_CORE)
  add_library(pycoll SHARED IMPORTED)
  set_target_properties(pycoll PROPERTIES IMPORTED_LOCATION "${PYCOLL_CORE}")
  target_include_directories(pycoll INTERFACE csrc)
  target_link_libraries(pycoll INTERFACE Threads::Threads)
  return()
endif()
file(GLOB core_sources RELATIVE "${CMAKE_CURRENT_SOURCE_DIR}" CONFIGURE_DEPENDS
     csrc/core/*.cc csrc/trace/*.cc csrc/pattern/*.cc csrc/kernels/*.cc csrc/kernels/cpu/*.cc
     csrc/transport/*.cc csrc/transport/shm/*.cc csrc/transport/tcp/*.cc csrc/codec/*.cc csrc/algo/*.cc csrc/device/*.cc csrc/comm/*.cc csrc/elastic/*.cc)
list(FILTER core_sources EXCLUDE REGEX "transport/mpi|_cuda\\.cc$")

# Takes the files that match `pattern` out of core_sources, and compiles them as one, with the options that follow.
function(pycoll_part name pattern)
  set(sources ${core_sources})
  list(FILTER sources INCLUDE REGEX "^csrc/(${pattern})")
  list(REMOVE_ITEM core_sources ${sources})
  set(core_sources ${core_sources} PARENT_SCOPE)
  add_library(${name} OBJECT ${sources})
  target_include_directories(${name} PRIVATE csrc)
  # Nobody replaces its functions, so that they may be inlined where they are.
  target_compile_options(${name} PRIVATE -fvisibility=default -fno-semantic-interposition ${ARGN})
  target_link_libraries(${name} PRIVATE pycoll_flags Threads::Threads)
  pycoll_compile_together(${name} 0)
endfunction()

# Meeting, parting and failing.
string(JOIN "|" seldom_files elastic/ comm/mismatch "device/(descriptors|nccl_library|node_memory)"
       "transport/(process|recorder)" "transport/tcp/(address|dial|visitors)")
pycoll_part(pycoll_seldom "${seldom_files}" ${seldom})
pycoll_part(pycoll_elements "core/|kernels/|codec/")
pycoll_part(pycoll_transports "transport/|trace/" ${often})
pycoll_part(pycoll_calls ".*" ${often})
add_library(pycoll SHARED $<TARGET_OBJECTS:pycoll_elements> $<TARGET_OBJECTS:pycoll_transports>
                          $<TARGET_OBJECTS:pycoll_calls> $<TARGET_OBJECTS:pycoll_seldom>)
target_include_directories(pycoll PUBLIC csrc)
target_link_libraries(pycoll PRIVATE pycoll_flags ${CMAKE_DL_LIBS} PUBLIC Threads::Threads)
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
  set(kernel_optimization -O3)
  if(PYCOLL_SANITIZE)
    set(kernel_optimization -Og) # as all else
  endif()
  file(GLOB avx2_sources CONFIGURE_DEPENDS csrc/kernels/cpu/*_avx2.cc)
  file(GLOB avx512_sources CONFIGURE_DEPENDS csrc/kernels/cpu/*_avx512.cc)
  set_source_files_properties(${avx2_sources} PROPERTIES COMPILE_OPTIONS "-mavx2;-mf16c;${kernel_optimization}")
  set_source_files_properties(
    ${avx512_sources} PROPERTIES COMPILE_OPTIONS
                                 "-mavx512f;-mavx512bw;-mavx512vl;-mavx512dq;-mavx2;-mf16c;-mprefer-vector-width=512;${kernel_optimization}")
endif()
