from other_systems.mapreduce import main

raise SystemExit(main())
