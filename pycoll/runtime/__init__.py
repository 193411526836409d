"""What starts a job, secures it, monitors it and keeps it going. Nothing here is public."""
