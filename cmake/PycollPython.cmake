# The Python modules: _core and _records always, _mpi_openmpi and _mpi_mpich where their headers were found.
find_package(pybind11 CONFIG REQUIRED)

# What several modules have in common; each gets a copy, with a state of its own.
set(common_sources csrc/bind/array_facts.cc csrc/bind/borrow.cc csrc/bind/device_array.cc csrc/bind/errors.cc)
add_library(pycoll_bindings STATIC ${common_sources})
target_link_libraries(pycoll_bindings PUBLIC pycoll PRIVATE pycoll_flags pybind11::module)
target_precompile_headers(pycoll_bindings PRIVATE <pybind11/numpy.h> <pybind11/stl.h>)
pycoll_compile_together(pycoll_bindings 4)

file(GLOB bind_sources CONFIGURE_DEPENDS csrc/bind/*.cc)
list(FILTER bind_sources EXCLUDE REGEX "mpi_module|records|cuda_|array_facts|borrow|device_array|errors")
pybind11_add_module(_core ${bind_sources})
target_link_libraries(_core PRIVATE pycoll_bindings pycoll_flags)
set_target_properties(_core PROPERTIES INSTALL_RPATH "$ORIGIN")
install(TARGETS _core DESTINATION pycoll)
if(PYCOLL_CORE)
  install(PROGRAMS "${PYCOLL_CORE}" DESTINATION pycoll)
else()
  install(TARGETS pycoll DESTINATION pycoll)
endif()

pybind11_add_module(_records csrc/bind/records_module.cc csrc/bind/py_records.cc)
target_link_libraries(_records PRIVATE pycoll_records pycoll_bindings pycoll_flags)
set_target_properties(_records PROPERTIES INSTALL_RPATH "$ORIGIN")
install(TARGETS _records DESTINATION pycoll)

file(GLOB mpi_sources CONFIGURE_DEPENDS csrc/transport/mpi*.cc)
foreach(abi IN LISTS PYCOLL_MPIS)
  pybind11_add_module(_mpi_${abi} csrc/bind/mpi_module.cc ${mpi_sources})
  target_include_directories(_mpi_${abi} SYSTEM PRIVATE ${PYCOLL_MPI_HEADER_${abi}})
  target_compile_definitions(_mpi_${abi} PRIVATE PYCOLL_MODULE=_mpi_${abi} OMPI_SKIP_MPICXX MPICH_SKIP_MPICXX)
  target_link_libraries(_mpi_${abi} PRIVATE pycoll_bindings pycoll_flags)
  set_target_properties(_mpi_${abi} PROPERTIES INSTALL_RPATH "$ORIGIN")
  install(TARGETS _mpi_${abi} DESTINATION pycoll)
endforeach()

# The header that takes the longest is compiled once for all modules, and what the files of one make of its templates, too.
foreach(module IN ITEMS _core _records _mpi_openmpi _mpi_mpich _cuda)
  if(TARGET ${module})
    set_target_properties(${module} PROPERTIES DEFINE_SYMBOL "") # which would make it another header
    target_precompile_headers(${module} REUSE_FROM pycoll_bindings)
    pycoll_compile_together(${module} 16)
  endif()
endforeach()

file(WRITE "${CMAKE_CURRENT_BINARY_DIR}/_build_info.py"
"# Written by the build: what this installation was compiled with.
VERSION = \"${PYCOLL_VERSION}\"
COMPILER = \"${CMAKE_CXX_COMPILER_ID} ${CMAKE_CXX_COMPILER_VERSION}\"
MPIS = {\"openmpi\": \"${PYCOLL_MPI_VERSION_openmpi}\", \"mpich\": \"${PYCOLL_MPI_VERSION_mpich}\"}
CUDA_COMPILER = \"${CMAKE_CUDA_COMPILER_VERSION}\"
")
install(FILES "${CMAKE_CURRENT_BINARY_DIR}/_build_info.py" DESTINATION pycoll)
