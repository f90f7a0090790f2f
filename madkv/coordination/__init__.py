"""The released import paths of the types that client methods return. The code is in `madkv.client.coordination`."""
