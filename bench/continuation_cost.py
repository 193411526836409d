from recovery.continuation_cost import main

raise SystemExit(main())
