"""What a real job would leave behind: logs, dumps and RAS status, with the answer beside them."""
