from collectives.peers import main

raise SystemExit(main())
