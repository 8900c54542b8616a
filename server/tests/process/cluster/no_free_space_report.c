// Hides the free space of a file system, as a quota does.
int fstatvfs(int descriptor, void *result) { return -1; }
int fstatvfs64(int descriptor, void *result) { return -1; }
