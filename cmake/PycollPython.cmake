# The Python modules: _core, _records and _jax always, _mpi_openmpi and _mpi_mpich where their headers were found.
find_package(pybind11 CONFIG REQUIRED)

# Every optimized unit pays again for pybind11 itself, so there is one: what several modules have in common, what
# every call goes through, and _records. Each module gets a copy of what it uses, with a state of its own.
set(common_files "/(array_facts|borrow|borrow_tensor|device_array|errors|bind_call|bind_work|in_flight|py_[a-z]+|records_module|short_call)\\.cc$")
file(GLOB bind_sources CONFIGURE_DEPENDS csrc/bind/*.cc)
set(common_sources ${bind_sources})
list(FILTER common_sources INCLUDE REGEX "${common_files}")
add_library(pycoll_bindings STATIC ${common_sources})
target_link_libraries(pycoll_bindings PUBLIC pycoll PRIVATE pycoll_records pycoll_flags pybind11::module)
target_compile_options(pycoll_bindings PRIVATE ${often} -ffunction-sections -fdata-sections)
# In front of a module's own objects, so that pybind11's functions are the optimized ones.
target_link_options(pycoll_bindings INTERFACE "LINKER:--gc-sections,--exclude-libs,ALL"
                    "LINKER:--whole-archive,$<TARGET_FILE:pycoll_bindings>,--no-whole-archive")
pycoll_compile_together(pycoll_bindings 0)

list(FILTER bind_sources EXCLUDE REGEX "mpi_module|jax_module|cuda_|${common_files}")
pybind11_add_module(_core ${bind_sources})
target_link_libraries(_core PRIVATE pycoll_bindings pycoll_flags)
target_compile_options(_core PRIVATE ${seldom})
set_target_properties(_core PROPERTIES INSTALL_RPATH "$ORIGIN")
install(TARGETS _core DESTINATION pycoll)
if(PYCOLL_CORE)
  install(PROGRAMS "${PYCOLL_CORE}" DESTINATION pycoll)
else()
  install(TARGETS pycoll DESTINATION pycoll)
endif()

pybind11_add_module(_records $<TARGET_OBJECTS:pycoll_bindings>)
target_link_libraries(_records PRIVATE pycoll_records pycoll_flags)
target_link_options(_records PRIVATE LINKER:--gc-sections)
set_target_properties(_records PROPERTIES INSTALL_RPATH "$ORIGIN")
install(TARGETS _records DESTINATION pycoll)

# MPItrampoline ends the process unless it finds every name of MPI, so those that XLA does not use are generated.
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS csrc/bind/jax_unused.txt)
file(STRINGS csrc/bind/jax_unused.txt unused REGEX "^[^#]")
string(REGEX MATCHALL "[A-Za-z0-9_]+" unused "${unused}")
list(TRANSFORM unused PREPEND MPIABI_)
list(APPEND unused MPIXABI_Query_cuda_support MPIXABI_Query_hip_support MPIXABI_Query_ze_support)
list(TRANSFORM unused REPLACE "^(.*[a-z].*)$" "int \\1(void) __attribute__((alias(\"refuse\")))")
list(TRANSFORM unused REPLACE "^([A-Z0-9_]+)$" "const long \\1 = -1")
file(CONFIGURE OUTPUT jax_unused.c CONTENT "static int refuse(void) { return 1; }\n${unused};\n")
pybind11_add_module(_jax csrc/bind/jax_module.cc "${CMAKE_CURRENT_BINARY_DIR}/jax_unused.c")
target_link_libraries(_jax PRIVATE pycoll pycoll_flags)
target_compile_options(_jax PRIVATE ${seldom})
set_target_properties(_jax PROPERTIES INSTALL_RPATH "$ORIGIN")
install(TARGETS _jax DESTINATION pycoll)
install(FILES _pycoll_startup/pycoll_jax.pth _pycoll_startup/pycoll_secure.pth DESTINATION .)

include(PycollMpi)
foreach(abi IN LISTS PYCOLL_MPIS)
  pybind11_add_module(_mpi_${abi} ${mpi_sources})
  target_include_directories(_mpi_${abi} SYSTEM PRIVATE ${PYCOLL_MPI_HEADER_${abi}})
  target_compile_definitions(_mpi_${abi} PRIVATE PYCOLL_MODULE=_mpi_${abi} ${mpi_definitions})
  target_link_libraries(_mpi_${abi} PRIVATE pycoll_bindings pycoll_flags)
  target_compile_options(_mpi_${abi} PRIVATE ${often})
  set_target_properties(_mpi_${abi} PROPERTIES INSTALL_RPATH "$ORIGIN")
  install(TARGETS _mpi_${abi} DESTINATION pycoll)
endforeach()

# No header is precompiled: it would bring the optimization that it was made with into units that have another one.
foreach(module IN ITEMS _core _mpi_openmpi _mpi_mpich _cuda)
  if(TARGET ${module})
    pycoll_compile_together(${module} 16)
  endif()
endforeach()

list(JOIN PYCOLL_CUDA_CODES " " cuda_codes)
file(WRITE "${CMAKE_CURRENT_BINARY_DIR}/_build_info.py"
"# Written by the build: what this installation was compiled with.
VERSION = \"${PYCOLL_VERSION}\"
COMPILER = \"${CMAKE_CXX_COMPILER_ID} ${CMAKE_CXX_COMPILER_VERSION}\"
MPIS = {\"openmpi\": \"${PYCOLL_MPI_VERSION_openmpi}\", \"mpich\": \"${PYCOLL_MPI_VERSION_mpich}\"}
CUDA_COMPILER = \"${CMAKE_CUDA_COMPILER_VERSION}\"
CUDA_CODES = \"${cuda_codes}\"
WHY_NO_CUDA = \"${PYCOLL_NO_CUDA}\"
")
install(FILES "${CMAKE_CURRENT_BINARY_DIR}/_build_info.py" DESTINATION pycoll)
