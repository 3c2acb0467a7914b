"""What the commands and the dashboard do. Nothing here prints."""
