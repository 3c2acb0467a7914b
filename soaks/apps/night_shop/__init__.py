"""The Django shop of the soak ``night``. Every threshold has its default."""
