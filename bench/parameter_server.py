from other_systems.parameter_server import main

raise SystemExit(main())
