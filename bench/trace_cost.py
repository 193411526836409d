from tracing.trace_cost import main

raise SystemExit(main())
