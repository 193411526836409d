from tracing.culprits import main

raise SystemExit(main())
