"""The commits of Postroom's releases, oldest first."""

RELEASES = ("9828227", "ad953c2", "92c4fb24", "26e77323", "08484d04", "16a93ed2", "d96bc4e4")
