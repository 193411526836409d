from collectives.hosts import main

raise SystemExit(main())
