"""The sources of a job's records: text files, tables, and data that the ranks have already."""
