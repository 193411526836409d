from gpu.codec_cuda import main

raise SystemExit(main())
