from collectives.hosts_segments import main

raise SystemExit(main())
