from tracing.clocks import main

raise SystemExit(main())
