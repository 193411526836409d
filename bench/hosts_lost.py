from recovery.hosts_lost import main

raise SystemExit(main())
