"""Compressed averaging that sends the encoded bytes (payloads) through another backend's group, such as NCCL."""
