//go:build !unix

package tenure

import "os"

func copyOwner(*os.File, os.FileInfo) {}
