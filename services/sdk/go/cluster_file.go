package meridian

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
)

// clusterFile is the part of a cluster.json that a client needs: the regions, their nodes' endpoints and the credential files. `meridian
// dev` writes the file.
type clusterFile struct {
	Regions []struct {
		Name  string `json:"name"`
		Nodes []struct {
			Endpoint string `json:"endpoint"`
		} `json:"nodes"`
	} `json:"regions"`
	credentialFiles
}

func readClusterFile(path string) (clusterFile, error) {
	bytes, err := os.ReadFile(path)
	if err != nil {
		e := fileError(path, err)
		e.Advice = "Specify the path of the cluster.json that `meridian dev` wrote."
		return clusterFile{}, e
	}
	var file clusterFile
	if err := json.Unmarshal([]byte(decodeText(bytes)), &file); err != nil {
		return clusterFile{}, settingsError("invalid cluster file %s: %v", path, err)
	}
	if len(file.Regions) == 0 {
		return clusterFile{}, settingsError("invalid cluster file %s: it lists no regions", path)
	}
	for _, region := range file.Regions {
		if len(region.Nodes) == 0 {
			return clusterFile{}, settingsError("invalid cluster file %s: region %s has no nodes", path, region.Name)
		}
	}
	return file, nil
}

// credentials resolves relative paths against the file's directory, so that the directory can be moved.
func (f clusterFile) credentials(path string) credentials {
	resolvePath := func(file string) string {
		if file == "" || filepath.IsAbs(file) {
			return file
		}
		return filepath.Join(filepath.Dir(path), file)
	}
	return credentials{credentialFiles: credentialFiles{
		CA: resolvePath(f.CA), Cert: resolvePath(f.Cert), Key: resolvePath(f.Key), APIKeyFile: resolvePath(f.APIKeyFile),
	}}
}

// endpoints returns the nodes of a region, or of all regions if region is empty.
func (f clusterFile) endpoints(region string, isTLS bool) ([]endpoint, error) {
	var all []endpoint
	var names []string
	for _, entry := range f.Regions {
		names = append(names, entry.Name)
		if region != "" && region != entry.Name {
			continue
		}
		for _, node := range entry.Nodes {
			parsed, err := parseEndpoints([]string{node.Endpoint}, entry.Name, isTLS)
			if err != nil {
				return nil, err
			}
			all = append(all, parsed...)
		}
	}
	if len(all) == 0 {
		return nil, settingsError("region %s does not exist; available regions: %s", region, strings.Join(names, ", "))
	}
	return all, nil
}
