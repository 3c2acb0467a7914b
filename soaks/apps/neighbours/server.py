"""Serves the site on the port that the command line names.

``runserver`` would leave the database connection of each thread that ends to the garbage collector, and so use up the
database by itself. Django's ``ThreadedWSGIServer`` closes them.
"""

import sys

from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
from django.core.wsgi import get_wsgi_application

if __name__ == "__main__":
    server = ThreadedWSGIServer(("127.0.0.1", int(sys.argv[1])), WSGIRequestHandler)
    server.set_app(get_wsgi_application())
    server.serve_forever()
