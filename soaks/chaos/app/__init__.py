"""The application of the soak chaos. Only its observer looks behind the public interface of Postroom."""
