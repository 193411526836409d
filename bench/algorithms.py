from collectives.algorithms import main

raise SystemExit(main())
