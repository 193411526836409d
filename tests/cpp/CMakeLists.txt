# One test a subject: test_<subject>.cc. They compile in half the time at -Og, where GCC wrongly warns of uninitialized
# values. The library has all of its optimizations.
add_compile_options(-Og "$<$<CXX_COMPILER_ID:GNU>:-Wno-subobject-linkage;-Wno-maybe-uninitialized>")
file(GLOB test_sources CONFIGURE_DEPENDS test_*.cc)
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${test_sources}) # Their includes are read below.

# Takes the subjects that match `pattern` out of test_sources, and compiles them as one program, each in a namespace of
# its own: they share most of their templates. test_<subject> is a link to the program, which runs that subject's cases.
function(pycoll_tests program pattern)
  set(sources ${test_sources})
  list(FILTER sources INCLUDE REGEX "/test_(${pattern})\\.cc$")
  list(REMOVE_ITEM test_sources ${sources})
  set(test_sources ${test_sources} PARENT_SCOPE)
  foreach(source IN LISTS sources)
    get_filename_component(name ${source} NAME_WE)
    file(STRINGS ${source} lines REGEX "^#include")
    list(APPEND includes ${lines})
    string(APPEND subjects "namespace ${name} {\n#include \"${source}\"\n}\n")
    file(CREATE_LINK ${program} ${CMAKE_CURRENT_BINARY_DIR}/${name} SYMBOLIC)
    add_test(NAME ${name} COMMAND ${CMAKE_CROSSCOMPILING_EMULATOR} ${CMAKE_CURRENT_BINARY_DIR}/${name})
    set_tests_properties(${name} PROPERTIES TIMEOUT 900 LABELS ${program})
  endforeach()
  list(JOIN includes "\n" includes)
  file(CONFIGURE OUTPUT ${program}.cc
       CONTENT "${includes}\n${subjects}int main(int argc, char** argv) { return check::run(argc, argv); }\n")
  add_executable(${program} ${CMAKE_CURRENT_BINARY_DIR}/${program}.cc)
  target_include_directories(${program} PRIVATE .)
  target_link_libraries(${program} PRIVATE pycoll pycoll_flags)
endfunction()

# `make tsan` runs the first of these, and `make arm-test` the second.
pycoll_tests(thread_tests "collectives|choices|device_collectives|meeting_order|messages|overlap|tcp|trace")
pycoll_tests(kernel_tests "reduce|quantize|topk|tiles|elias|delta|codec|sparse_codecs|same_bytes|lossless")
pycoll_tests(network_tests "data_port|far_tcp|fuzz_[a-z]+|liveness|membership|quorum|redial|sparse_link|tcp_flows|tcp_wakeups")
pycoll_tests(device_tests "device|device_(codecs|entries|reduce|sparse|wires)|meeting")
pycoll_tests(other_tests "[a-z0-9_]+")
target_link_libraries(other_tests PRIVATE pycoll_records)

# The host side of the CUDA kernels with fibers in place of a device: what on_fibers/ has is found before CUDA's.
set(kernels ${PROJECT_SOURCE_DIR}/csrc/kernels/device)
set(includes "")
foreach(kernel copy elias entries quantize reduce shared_scale tiles topk wire)
  string(APPEND includes "#include \"${kernels}/${kernel}_cuda.cu\"\n")
endforeach()
file(CONFIGURE OUTPUT kernels.cc CONTENT "${includes}")
add_library(kernels_on_fibers STATIC ${CMAKE_CURRENT_BINARY_DIR}/kernels.cc on_fibers/device_fibers.cc)
target_include_directories(kernels_on_fibers BEFORE PRIVATE on_fibers)
target_link_libraries(kernels_on_fibers PRIVATE pycoll pycoll_flags)
target_link_libraries(device_tests PRIVATE kernels_on_fibers)
target_sources(device_tests PRIVATE ${PROJECT_SOURCE_DIR}/csrc/codec/codec_cuda.cc
                                    ${PROJECT_SOURCE_DIR}/csrc/codec/device_codec_cuda.cc)
# A fake stack for each fiber takes seven times as long.
set_tests_properties(test_device test_meeting test_device_codecs test_device_entries test_device_reduce test_device_sparse test_device_wires PROPERTIES
  ENVIRONMENT ASAN_OPTIONS=detect_stack_use_after_return=0)

# The simulator drives the library's own state machines. `make simulate` runs more seeds.
file(GLOB simulation_sources CONFIGURE_DEPENDS simulation/*.cc)
add_executable(simulate ${simulation_sources})
target_link_libraries(simulate PRIVATE pycoll pycoll_flags)
pycoll_compile_together(simulate 0)
add_test(NAME simulate COMMAND simulate --seeds 500 --threads 1)
set_tests_properties(simulate PROPERTIES TIMEOUT 900)
# These seeds have rare cases: quorums whose gossip neighbours are disconnected, a cut between two ranks that are
# no neighbours, and a majority that is no majority of any rank's neighbours.
foreach(seed 52002 459045 128991 223687)
  add_test(NAME simulate_${seed} COMMAND simulate --replay ${seed})
endforeach()

# What algorithms send, as JSON: tools/draw_algorithms.py draws it.
if(NOT PYCOLL_SANITIZE)
  add_executable(record ${PROJECT_SOURCE_DIR}/tools/record.cc)
  target_link_libraries(record PRIVATE pycoll pycoll_flags)
endif()
