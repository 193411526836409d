# The native contestants of bench/run.py peers that need no MPI. collectives/contest/environments.py builds them.
add_executable(ping_pong ping_pong.cc)
target_link_libraries(ping_pong PRIVATE pycoll_flags Threads::Threads)

add_executable(pycoll_rank pycoll_rank.cc)
target_compile_definitions(pycoll_rank PRIVATE PYCOLL_VERSION="${PYCOLL_VERSION}")
target_link_libraries(pycoll_rank PRIVATE pycoll pycoll_flags)

add_executable(roofline roofline.cc)
target_compile_options(roofline PRIVATE -O3 -march=native)
target_link_libraries(roofline PRIVATE pycoll_flags)

add_executable(bare bare.cc)
target_compile_options(bare PRIVATE -O3 -march=native)
target_link_libraries(bare PRIVATE pycoll_flags)

add_executable(codec_topk codec_topk.cc)
target_compile_options(codec_topk PRIVATE -O3 -march=native)
target_link_libraries(codec_topk PRIVATE pycoll pycoll_flags)

add_executable(codec_blocks codec_blocks.cc)
target_compile_options(codec_blocks PRIVATE -O3 -march=native)
target_link_libraries(codec_blocks PRIVATE pycoll pycoll_flags)
