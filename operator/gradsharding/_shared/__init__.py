"""The store, its documents and the secure protocol, for the coordinator and for sites."""
