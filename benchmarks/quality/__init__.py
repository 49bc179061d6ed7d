"""Whether preference training gives better responses, by judges that training never sees."""
