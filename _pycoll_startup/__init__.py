"""What torch and JAX load at their start. It lies outside pycoll, which they import only when it is used."""
