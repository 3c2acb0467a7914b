"""The Django application of the soak chaos. It uses only the public interface of Postroom."""
