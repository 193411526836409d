from compression.codec_topk import main

raise SystemExit(main())
