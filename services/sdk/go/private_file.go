package meridian

import (
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"
)

// isExposed reports whether other users have access to a file that holds a secret. The group may read a file that root owns, as with
// Kubernetes' fsGroup. Anyone may read a file in a Kubernetes Secret volume, because only the pod's containers can reach it.
func isExposed(path string, info fs.FileInfo) bool {
	mode, forbidden := info.Mode().Perm(), fs.FileMode(0o077)
	if ownedByRoot(info) {
		forbidden = 0o037
	}
	if runtime.GOOS == "windows" || mode&forbidden == 0 {
		return false
	}
	return mode&0o022 != 0 || !inKubernetesVolume(path)
}

// inKubernetesVolume recognises the kubelet's layout: the files are in a directory ..TIMESTAMP, beside a link ..data.
func inKubernetesVolume(path string) bool {
	path, err := filepath.Abs(path)
	if err == nil {
		path, err = filepath.EvalSymlinks(path)
	}
	if err != nil {
		return false
	}
	for dir := filepath.Dir(path); dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if strings.HasPrefix(filepath.Base(dir), "..") {
			if _, err := os.Readlink(filepath.Join(filepath.Dir(dir), "..data")); err == nil {
				return true
			}
		}
	}
	return false
}
