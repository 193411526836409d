from collectives.shared_core import main

raise SystemExit(main())
