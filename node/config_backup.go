package node

import (
	"time"

	"tumbler/backup/schedule"
	"tumbler/internal/remote/bucket"
	"tumbler/keystore/endpoint"
	"tumbler/label"
)

// Backup is the schedule of a node's backups. Each has the file of this node's crypto unit.
type Backup struct {
	Every time.Duration `yaml:"every"` // time between two regular backups. Required.
	Keep  int           `yaml:"keep"`  // how many of them stay. Required.
	To    string        `yaml:"to"`    // their directory, outside of DataDir. Required.
	// NewKeysWithin is how soon each change is in an increment or an extra backup. Default: there
	// are none.
	NewKeysWithin time.Duration `yaml:"new_keys_within,omitempty"`
	// Bucket gets a further copy of the backups. Default: none.
	Bucket *BackupBucket `yaml:"bucket,omitempty"`
}

// BackupBucket is a bucket of an S3 service. docs/operate/backup-and-restore.md says which rights
// the node needs.
type BackupBucket struct {
	// Endpoint is the URL of the service: https://, except for one on this machine. Required.
	Endpoint string `yaml:"endpoint"`
	// CA is the PEM file of the CA of the service. Default: the CAs of the system.
	CA string `yaml:"ca"`
	// CredentialsFile has an access key, in the format of ~/.aws/credentials. Only its owner and
	// group may be able to read it. Required.
	CredentialsFile string `yaml:"credentials_file"`
	// Region is the region of the bucket. Default us-east-1.
	Region string `yaml:"region"`
	// Name is the name of the bucket, which must exist. Required.
	Name string `yaml:"name"`
	// Prefix is the folder of this instance in the bucket. Default: none.
	Prefix string `yaml:"prefix"`
	// NameInHost sends requests to NAME.ENDPOINT. Default: to ENDPOINT/NAME.
	NameInHost bool `yaml:"name_in_host,omitempty"`
	// Encryption asks the service to encrypt each object: AES256, aws:kms or aws:kms:dsse. Default:
	// the bucket decides.
	Encryption string `yaml:"encryption,omitempty"`
	// KMSKey is the id or ARN of the service's key for aws:kms. Default: the service chooses.
	KMSKey string `yaml:"kms_key,omitempty"`
}

// forSchedule returns nil if there is no bucket.
func (b *BackupBucket) forSchedule() *schedule.BucketConfig {
	if b == nil {
		return nil
	}
	return &schedule.BucketConfig{Prefix: b.Prefix, Config: bucket.Config{
		Endpoint: b.Endpoint, Region: b.Region, Name: b.Name, CAFile: b.CA, CredentialsFile: b.CredentialsFile,
		NameInHost: b.NameInHost, Encryption: b.Encryption, KMSKey: b.KMSKey,
	}}
}

func (v *validation) checkBackup(b *Backup) {
	if b == nil {
		return
	}
	if b.Every < time.Second || b.Every > 366*24*time.Hour {
		v.addProblem("backup.every", "is missing, or not between 1s and a year: give the time between two backups, such as 24h")
	}
	if b.Keep < 1 {
		v.addProblem("backup.keep", "is missing or below 1: give the number of backups to keep, such as 7")
	}
	if b.To == "" {
		v.addProblem("backup.to", "is missing: give the directory for the backups")
	} else if err := label.CheckPath(b.To); err != nil {
		v.addProblem("backup.to", "%q: %v", b.To, err)
	}
	if within := b.NewKeysWithin; within != 0 && (within < time.Second || within > 24*time.Hour) {
		v.addProblem("backup.new_keys_within", "%v is not between 1s and 24h: give a time such as 10s, or 0s for only regular backups", within)
	}
	if b.Bucket != nil {
		v.checkBucket(*b.Bucket)
	}
}

func (v *validation) checkBucket(b BackupBucket) {
	check := func(key string, err error) {
		if err != nil {
			v.addProblem("backup.bucket."+key, "%v", err)
		}
	}
	_, err := bucket.ParseEndpoint(b.Endpoint)
	check("endpoint", err)
	check("name", bucket.CheckName(b.Name))
	check("prefix", bucket.CheckPrefix(b.Prefix))
	config := b.forSchedule()
	check("name_in_host", config.CheckNameInHost())
	check("encryption", config.CheckEncryption())
	check("kms_key", config.CheckKMSKey())
	if b.Region != "" && !endpoint.IsWord(b.Region) {
		v.addProblem("backup.bucket.region", "%q is not a region such as eu-central-1", b.Region)
	}
	if b.CA != "" {
		check("ca", label.CheckPath(b.CA))
	}
	if b.CredentialsFile == "" {
		v.addProblem("backup.bucket.credentials_file", "is missing: give the file with the access key, since the node looks nowhere else")
	} else {
		check("credentials_file", label.CheckPath(b.CredentialsFile))
	}
}

// CheckBucketFiles checks the credentials and the CA of the bucket, and returns a *ConfigError. It
// does not use the network. A node starts nevertheless, since its directory still gets backups.
func (c Config) CheckBucketFiles() error {
	if c.Backup == nil || c.Backup.Bucket == nil {
		return nil
	}
	b, err := bucket.Open(c.Backup.Bucket.forSchedule().Config)
	if err != nil {
		return &ConfigError{"backup.bucket", err.Error()}
	}
	b.Close()
	return nil
}
