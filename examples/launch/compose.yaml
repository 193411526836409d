# Training in two containers: PYCOLL_SECRET=$(openssl rand -hex 16) docker compose -f examples/launch/compose.yaml up
# Containers share no memory and count as machines of their own.
x-rank: &rank
  image: pycoll:latest # an image with pycoll and the program
  command: ["python", "examples/train_digits.py"]
services:
  rank0:
    <<: *rank
    environment: {RANK: "0", WORLD_SIZE: "2", MASTER_ADDR: rank0, MASTER_PORT: "29500", PYCOLL_SECRET: "${PYCOLL_SECRET:?}"}
  rank1:
    <<: *rank
    environment: {RANK: "1", WORLD_SIZE: "2", MASTER_ADDR: rank0, MASTER_PORT: "29500", PYCOLL_SECRET: "${PYCOLL_SECRET:?}"}
