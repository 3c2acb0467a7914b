"""The commits of Postroom's releases, from 0.1 on. The first three all report the version 0.1.0."""

RELEASES = (
    "9828227",
    "ad953c2",
    "92c4fb24",
    "26e77323",
    "08484d04",
    "16a93ed2",
    "d96bc4e4",
    "df5a5de6",
    "390a7515",
    "d9180c63c",
    "0408accdb",
)
