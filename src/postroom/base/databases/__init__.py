"""What Postroom knows about the databases of applications: their SQL, their drivers, and its own tables in them."""
