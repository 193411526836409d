# What MapReduce keeps its records with: linked into a module of its own, so that who wants an allreduce does not load it.
file(GLOB records_sources CONFIGURE_DEPENDS csrc/records/*.cc)
add_library(pycoll_records STATIC ${records_sources})
target_link_libraries(pycoll_records PRIVATE pycoll_flags PUBLIC pycoll)
target_compile_options(pycoll_records PRIVATE ${often})
pycoll_compile_together(pycoll_records 8)
