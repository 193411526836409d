from collectives.jax_collectives import main

raise SystemExit(main())
