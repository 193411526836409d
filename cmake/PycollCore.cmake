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
     csrc/transport/*.cc csrc/transport/shm/*.cc csrc/transport/tcp/*/*.cc csrc/codec/*.cc csrc/device/*.cc
     csrc/algo/*.cc csrc/algo/*/*.cc csrc/comm/*.cc csrc/comm/*/*.cc csrc/membership/*.cc
     csrc/liveness/*.cc csrc/predict/*.cc)
list(FILTER core_sources EXCLUDE REGEX "_cuda\\.cc$")

# Ninja starts them in this order. The slowest come first, so that no processor is idle at the end.
foreach(part IN ITEMS calls elements transports avx2 seldom membership avx512)
  add_library(pycoll_${part} OBJECT)
endforeach()

# Takes the files that match `pattern` out of core_sources, and compiles them as one, with the options that follow.
function(pycoll_part name pattern)
  set(sources ${core_sources})
  list(FILTER sources INCLUDE REGEX "^csrc/(${pattern})")
  list(REMOVE_ITEM core_sources ${sources})
  set(core_sources ${core_sources} PARENT_SCOPE)
  target_sources(${name} PRIVATE ${sources})
  target_include_directories(${name} PRIVATE csrc)
  # Nobody replaces its functions, so that they may be inlined where they are.
  target_compile_options(${name} PRIVATE -fvisibility=default -fno-semantic-interposition ${ARGN})
  target_link_libraries(${name} PRIVATE pycoll_flags Threads::Threads)
  pycoll_compile_together(${name} 0)
endfunction()

if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
  set(avx2 -mavx2 -mf16c -O3) # a sanitizer's -Og comes later, and counts
  set(avx512 ${avx2} -mavx512f -mavx512bw -mavx512vl -mavx512dq -mprefer-vector-width=512)
endif()
pycoll_part(pycoll_avx2 "kernels/cpu/.*_avx2" ${avx2})
pycoll_part(pycoll_avx512 "kernels/cpu/.*_avx512" ${avx512})
# Meeting, parting, failing and predicting.
string(JOIN "|" seldom_files predict/ comm/mismatch "device/(descriptors|nccl_library|node_memory)"
       "transport/(process|recorder)" "transport/tcp/[a-z]+/(address|dial\\.|handshakes|certificates|roster|tls_context|visitors)")
pycoll_part(pycoll_seldom "${seldom_files}" ${seldom})
pycoll_part(pycoll_elements "core/|kernels/|codec/")
pycoll_part(pycoll_transports "transport/|trace/" ${often})
pycoll_part(pycoll_membership "liveness/|membership/" ${often})
pycoll_part(pycoll_calls ".*" ${often})
add_library(pycoll SHARED $<TARGET_OBJECTS:pycoll_elements> $<TARGET_OBJECTS:pycoll_transports>
                          $<TARGET_OBJECTS:pycoll_calls> $<TARGET_OBJECTS:pycoll_membership> $<TARGET_OBJECTS:pycoll_seldom>
                          $<TARGET_OBJECTS:pycoll_avx2> $<TARGET_OBJECTS:pycoll_avx512>)
target_include_directories(pycoll PUBLIC csrc)
# The parts then call each other directly, and not through the PLT.
target_link_options(pycoll PRIVATE LINKER:-Bsymbolic-functions)
target_link_libraries(pycoll PRIVATE pycoll_flags ${CMAKE_DL_LIBS} PUBLIC Threads::Threads)
