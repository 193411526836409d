from tracing.top_cost import main

raise SystemExit(main())
