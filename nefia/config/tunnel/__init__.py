"""A tunnel's file, in the format of wg-quick."""
