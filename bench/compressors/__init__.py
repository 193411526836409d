"""The speed of codecs, and of the calls that use them."""
