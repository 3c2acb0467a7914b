"""Receives mail for your application. To use it, add ``"postroom.processors.inbound_mail"`` to INSTALLED_APPS.

``addresses.address_for(channel, user)`` creates an address. When a mail to it arrives, a worker calls the function
that the setting ``INBOUND_MAIL`` names for the object's model, with the object and the mail.

``accept`` publishes an incoming mail, ``mime``, ``charsets`` and ``html`` parse it, and ``replies`` separates the
sender's own text from quotes and signatures. ``boilerplate`` recognizes an addition, and ``additions`` removes it."""
