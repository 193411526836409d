from collectives.overlap import main

raise SystemExit(main())
