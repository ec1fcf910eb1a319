"""A run over real TCP sockets: the controller, and its worker and server processes."""
