# One executable a subject: test_<subject>.cc. They take as long at -O1, and a third less to compile; the library has all
# of its optimizations.
add_compile_options(-O1)
file(GLOB test_sources CONFIGURE_DEPENDS test_*.cc)
foreach(source IN LISTS test_sources)
  get_filename_component(name ${source} NAME_WE)
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE pycoll pycoll_flags)
  if(NOT first_test)
    set(first_test ${name})
    target_precompile_headers(${name} PRIVATE <algorithm> <array> <atomic> <bit> <chrono> <cmath> <condition_variable>
                              <functional> <map> <memory> <mutex> <optional> <random> <span> <sstream> <string> <thread>
                              <vector> ${CMAKE_CURRENT_SOURCE_DIR}/check.h)
  else()
    target_precompile_headers(${name} REUSE_FROM ${first_test})
  endif()
  add_test(NAME ${name} COMMAND ${name})
  set_tests_properties(${name} PROPERTIES TIMEOUT 900)
endforeach()
foreach(name test_records test_record_coding)
  target_link_libraries(${name} PRIVATE pycoll_records)
endforeach()
# Its ranks keep all cores busy; beside another test it takes three times as long.
set_tests_properties(test_collectives PROPERTIES RUN_SERIAL ON)
# The host side of the CUDA kernels with fibers in place of a device: what on_fibers/ has is found before CUDA's.
set(kernels ${PROJECT_SOURCE_DIR}/csrc/kernels/device)
set(cuda_sources)
foreach(kernel copy entries quantize reduce shared_scale tiles topk wire)
  list(APPEND cuda_sources ${kernels}/${kernel}_cuda.cu)
endforeach()
set_source_files_properties(${cuda_sources} PROPERTIES LANGUAGE CXX)
add_library(kernels_on_fibers STATIC ${cuda_sources} on_fibers/device_fibers.cc)
target_include_directories(kernels_on_fibers BEFORE PRIVATE on_fibers)
target_link_libraries(kernels_on_fibers PRIVATE pycoll pycoll_flags)
target_link_libraries(test_device_reduce PRIVATE kernels_on_fibers)
foreach(name test_device_entries test_device_wires)
  target_sources(${name} PRIVATE ${PROJECT_SOURCE_DIR}/csrc/codec/codec_cuda.cc)
  target_link_libraries(${name} PRIVATE kernels_on_fibers)
endforeach()
target_sources(test_device_entries PRIVATE ${PROJECT_SOURCE_DIR}/csrc/codec/device_codec_cuda.cc)
# A fake stack for each fiber takes seven times as long.
set_tests_properties(test_device test_meeting test_device_codecs test_device_entries test_device_reduce test_device_sparse test_device_wires PROPERTIES
  ENVIRONMENT ASAN_OPTIONS=detect_stack_use_after_return=0)

# What algorithms send, as JSON: tools/draw_algorithms.py draws it.
if(NOT PYCOLL_SANITIZE)
  add_executable(record ${PROJECT_SOURCE_DIR}/tools/record.cc)
  target_link_libraries(record PRIVATE pycoll pycoll_flags)
endif()
