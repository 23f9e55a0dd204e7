"""A matrix of routers, firewalls, proxies and relays, with real daemons."""
