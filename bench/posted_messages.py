from collectives.posted_messages import main

raise SystemExit(main())
