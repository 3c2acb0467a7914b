"""The app's workers are in the modules of this package."""
