"""What torch and JAX load at their start. It lies outside pycoll, so that they import none of pycoll until it is used."""
