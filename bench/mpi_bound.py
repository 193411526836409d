from collectives.mpi_bound import main

raise SystemExit(main())
